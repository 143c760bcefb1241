"""Values and arguments that the contract shares with the tests of in-process nodes."""
