"""How to prepare, start and evaluate each program that public_programs.py lists."""
