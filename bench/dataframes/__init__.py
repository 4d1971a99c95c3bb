"""`totalorder bench dataframes`: times the DataFrame source."""
