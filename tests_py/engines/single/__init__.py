"""One standalone server: idle cost, restricted and compatible servers, limits, and restored backups."""
