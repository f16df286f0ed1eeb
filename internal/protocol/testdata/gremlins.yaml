# Settings for `make gremlins`. Gremlins v0.6.0 ignores a threshold that is given as a flag.
unleash:
  timeout-coefficient: 30
  threshold:
    efficacy: 90
