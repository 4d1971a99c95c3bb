"""The connection layer, on which the fetch loop, the producer and the job's offset sampler are built.

`protocol` encodes requests and decodes responses, `broker` sends them over one socket, and `metadata` adds blocking
requests with retries. kafka-python opens each socket and logs in; its event loop would cost too much CPU after that.
"""
