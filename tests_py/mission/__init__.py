"""One test module for each requirement of docs/requirements.md, in its order, written as a new user would."""
