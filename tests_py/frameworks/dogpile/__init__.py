"""The backend for dogpile.cache."""
