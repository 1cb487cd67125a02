"""The training algorithms, one module each, written as coroutines that yield the requests of core/requests.py."""
