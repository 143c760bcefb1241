"""The scripts behind `make`, and the reports of a test run."""
