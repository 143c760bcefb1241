"""What an operator uses: the command line, the HTTP endpoint and the report."""
