"""`totalorder bench start`: times cold starts of the job and a subscriber, and subscriber restarts after kill -9."""
