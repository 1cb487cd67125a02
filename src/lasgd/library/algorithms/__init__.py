"""The training algorithms, one module each, written as coroutines that yield compute and communication requests."""
