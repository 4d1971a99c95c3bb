"""`totalorder bench shards`: measures the job with 1, 2 and 4 shards."""
