"""Other platforms: the fork rules of macOS, and the helpers of `make test-platforms`."""
