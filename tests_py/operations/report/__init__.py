"""The report across all processes, and `verify=`."""
