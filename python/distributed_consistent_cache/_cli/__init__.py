"""The commands of `dccache`, one module each, and their helpers. The library never imports this package."""
