"""Rules that hold for several framework backends."""
