services:
  db:
    image: postgres:17
    mem_limit: 256m
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/password
    secrets: [password]
    volumes: ["data:/var/lib/postgresql/data"]
secrets:
  password:
    file: ./password.txt
volumes:
  data: {}
