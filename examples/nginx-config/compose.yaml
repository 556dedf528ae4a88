services:
  web:
    image: nginx:stable
    mem_limit: 128m
    ports: ["${PORT:-8080}:80"]
    volumes:
      - ./nginx.conf:/etc/nginx/nginx.conf:ro
      - ./site:/srv/site:ro
      - /etc/localtime:/etc/localtime:ro
