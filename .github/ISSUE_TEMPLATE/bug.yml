name: Bug report
description: A run fails, hangs or gives a wrong result.
body:
  - type: markdown
    attributes:
      value: >-
        Remove invitations and the value of `LASGD_SECRET` from everything that you paste, because they give access to
        your run. Report a vulnerability privately, as SECURITY.md describes.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Say whether the program works on one machine without lasgd.
    validations:
      required: true
  - type: textarea
    id: commands
    attributes:
      label: The command and its output on each machine
      render: text
    validations:
      required: true
  - type: textarea
    id: selftest
    attributes:
      label: The report of `lasgd selftest`
      description: >-
        Start it like your program, as in `lasgd run --machines 2 -- lasgd selftest`, and paste `lasgd-selftest.txt`. It has
        no secret, user name or address. If the machines do not connect, add the output of `lasgd doctor` on each, without
        the lines `network`, `host name` and `disk` if you do not want to publish them.
      render: text
    validations:
      required: true
