"""Callers that wait for the computation of another caller: how long they wait, and what they get."""
