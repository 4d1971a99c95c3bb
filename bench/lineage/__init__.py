"""`totalorder bench lineage`: times the lineage job on a backlog."""
