"""Coexistence with the host program: greenlets, background threads, credential refresh and process exit.

The native module imports some of these by name: see `src/py/runtime/package.rs`.
"""
