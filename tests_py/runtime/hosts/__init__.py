"""Unusual hosts: large memory pages, small thread stacks, and programs that finalize Python late."""
