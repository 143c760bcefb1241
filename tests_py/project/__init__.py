"""The project itself: its manual, its tools and the structure of its package."""
