"""`totalorder bench job`: compares the job with baseline Spark queries, or with another installation's job."""
