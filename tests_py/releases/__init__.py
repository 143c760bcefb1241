"""The previous release and the current build, as separate processes on the same servers."""
