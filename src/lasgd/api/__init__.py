"""The entry points for a training loop of your own.

attach          `lasgd.attach` and `lasgd.connect`
arguments       validates the arguments of `attach`
planning        derives the plan of a run from those arguments, and checks that ranks agree
launcher_link   reports to `lasgd run`, and leaves the run on SIGTERM or Ctrl-C
"""
