"""What passes between an algorithm and its driver (`requests`), and between ranks (`status`)."""
