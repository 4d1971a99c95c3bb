apiVersion: v2
name: totalorder
description: One totalorder domain on an existing Kafka cluster
type: application
version: 0.12.0
appVersion: "0.12.0"
