"""The requests of an algorithm, and the arithmetic and the choice of compressed all-reduces."""
