services:
  base:
    image: parity/probe:1
    command: [program, var A B]
    environment: {A: base, B: base}
