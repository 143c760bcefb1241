"""The parts of the operations in `_entries.py`: generation keys, guards and swaps."""
