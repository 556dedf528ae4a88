services:
  app:
    build:
      context: .
      args: {GREETING: Hello}
    init: true
    mem_limit: 128m
    ports: ["${PORT:-8081}:80"]
