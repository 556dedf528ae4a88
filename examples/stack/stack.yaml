version: "3.8"

services:
  web:
    image: busybox
    environment:
      VERSION: ${VERSION:-1}
      # Any value leaves the site without its page, so the health check fails.
      BROKEN: ${BROKEN:-}
    command:
      - sh
      - -c
      - |
        trap 'exit 0' TERM
        mkdir -p /www/admin
        echo "Welcome, admin" > /www/admin/index.html
        [ -n "$$BROKEN" ] || echo "$$(cat /etc/greeting), version $$VERSION, $$(hostname)" > /www/index.html
        echo "serving version $$VERSION"
        httpd -f -h /www -c /run/secrets/logins &
        wait $$!
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1/"]
      interval: 3s
      timeout: 20s
      retries: 4
    networks: [front]
    ports: ["${PORT:-8083}:80"]
    secrets:
      - source: logins
        mode: 0400
    configs:
      - source: greeting
        target: /etc/greeting
    deploy:
      replicas: 3
      resources:
        limits:
          memory: 64M
      placement:
        preferences:
          - spread: node.labels.berth.cluster
      update_config:
        order: start-first
        failure_action: rollback
      rollback_config:
        order: start-first

networks:
  front:
    driver: overlay
    attachable: true

secrets:
  logins:
    file: ./logins.txt

configs:
  greeting:
    file: ./greeting.txt
