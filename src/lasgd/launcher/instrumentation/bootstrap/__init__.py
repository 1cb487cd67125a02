"""The folder that `lasgd run` puts on PYTHONPATH, so that Python imports its sitecustomize.py."""
