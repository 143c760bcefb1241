"""Opening connections, and what they ask of servers, name services and secret stores."""
