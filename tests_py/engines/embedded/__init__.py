"""In-process nodes: memory, failures, gossip, snapshots and forks."""
