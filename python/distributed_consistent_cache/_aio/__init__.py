"""How `AsyncCache` waits for servers: on the event loop (`loop_driver`), or in threads (`thread_fallback`)."""
