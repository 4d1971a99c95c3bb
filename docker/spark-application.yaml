# The sequencer with executors, for the Kubeflow Spark operator. Most domains need only the Helm chart.
# See docs/operations/kubernetes.md, which also lists what this example expects to exist.
apiVersion: sparkoperator.k8s.io/v1beta2
kind: SparkApplication
metadata:
  name: shop-sequencer
spec:
  type: Python
  pythonVersion: "3"
  mode: cluster
  sparkVersion: 4.3.0
  # Built from docker/spark.Dockerfile.
  image: registry.example.com/spark-totalorder:0.13.0
  mainApplicationFile: local:///opt/totalorder/streaming/job.py
  arguments:
    - --domain=shop
    - --bootstrap-servers=kafka:9092
    - --topics=orders,payments
    - --checkpoint-dir=hdfs://namenode:8020/totalorder/shop
    - --trigger-ms=auto
    - --log-format=json
    - --kafka-config=/etc/totalorder/kafka/client.properties
    - --metrics-port=9464
    - --metrics-host=0.0.0.0
  sparkConf:
    spark.python.daemon.module: totalorder.streaming.daemon
    spark.dynamicAllocation.enabled: "false"
    spark.speculation: "false"
  restartPolicy:
    type: Always
    onFailureRetryInterval: 10
    onSubmissionFailureRetryInterval: 20
  driver:
    serviceAccount: spark
    cores: 1
    coreLimit: "2"
    memory: 1g
    # The Python processes live outside the heap.
    memoryOverhead: 1500m
    labels:
      app.kubernetes.io/name: totalorder
    ports:
      - {name: metrics, containerPort: 9464, protocol: TCP}
    secrets: &secrets
      - {name: kafka-client, path: /etc/totalorder/kafka, secretType: Generic}
    securityContext: &security
      runAsNonRoot: true
      runAsUser: 1000
      allowPrivilegeEscalation: false
      capabilities:
        drop: [ALL]
  executor:
    instances: 2
    cores: 1
    coreLimit: "1"
    memory: 1g
    memoryOverhead: 1g
    secrets: *secrets
    securityContext: *security
