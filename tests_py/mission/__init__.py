"""One test module for each requirement of docs/requirements.md, written as a new user would."""
