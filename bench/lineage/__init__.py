"""`totalorder bench lineage`: times the lineage job and the audits on a backlog."""
