"""The threads that execute an algorithm's communication requests."""
