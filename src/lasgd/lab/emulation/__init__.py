"""Emulation: links, steps and rounds are made slow on purpose, so that one machine can stand for many."""
