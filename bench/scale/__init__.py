"""`totalorder bench scale`: measures how well the Spark jobs divide their work among k tasks."""
