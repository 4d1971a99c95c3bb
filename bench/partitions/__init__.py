"""`totalorder bench partitions`: measures the job and the baselines on more and more event partitions."""
