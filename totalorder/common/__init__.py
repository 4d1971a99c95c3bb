"""What every package may use: backoffs, messages, notices, the reading of users' input, and Ctrl-C."""
