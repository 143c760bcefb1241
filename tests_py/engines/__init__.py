"""Where entries are kept: in the process, on one server, on a fleet, or on Sentinel and Cluster."""
