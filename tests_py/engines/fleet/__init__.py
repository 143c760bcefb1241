"""What a cache on Valkey or Redis servers promises beside the contract: failures, advice, commands, snapshots."""
