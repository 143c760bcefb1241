"""Other platforms: the fork rules of macOS, and the helpers of tools/platforms."""
