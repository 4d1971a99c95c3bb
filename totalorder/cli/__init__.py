"""The `totalorder` command line.

Each command is a module with a `register` function. `app` assembles them and turns errors into messages and exit codes.
`jobs` has the commands that run Spark, `admin` has the other operator commands, and `options` has the shared flags.
"""
