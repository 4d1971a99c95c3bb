"""`totalorder bench figures`: repeats the paper's evaluation and writes plots, data and a page."""
