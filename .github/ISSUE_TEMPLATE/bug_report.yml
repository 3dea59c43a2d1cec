name: Bug report
description: A command fails, or gives a wrong result
labels: [bug]
body:
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the last lines that the command printed.
    validations:
      required: true
  - type: textarea
    id: command
    attributes:
      label: The command and its config
      description: If the problem depends on your data, add a row or two that you may publish. Remove keys and passwords.
      render: shell
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: The output of `raft doctor`
      description: It lists your packages and devices.
      render: text
    validations:
      required: true
