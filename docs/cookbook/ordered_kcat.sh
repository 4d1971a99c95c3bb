#!/bin/sh
# Prints an ordered topic to its current end: partition, key, value and headers. kcat reads committed records by default.
#
#     sh ordered_kcat.sh localhost:9092 billing.events
exec kcat -C -b "$1" -t "$2" -X isolation.level=read_committed -e -q -f '%p\t%k\t%s\t%h\n'
