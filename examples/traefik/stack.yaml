version: "3.8"

x-site: &site
  image: busybox
  environment:
    PAGE: "{{.Service.Name}}, version ${VERSION:-1}"
  command:
    - sh
    - -c
    - |
      trap 'exit 0' TERM
      mkdir -p /www
      echo "$$PAGE" > /www/index.html
      httpd -f -h /www &
      wait $$!
  healthcheck:
    test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1/"]
    interval: 3s
    timeout: 20s

x-deploy: &deploy
  replicas: 2
  resources:
    limits:
      memory: 64M
  update_config:
    order: start-first
    failure_action: rollback

services:
  proxy:
    image: traefik:v3.7
    command:
      - --global.checknewversion=false
      - --entrypoints.web.address=:80
      - --providers.swarm.exposedbydefault=false
      # A connection stays with its task, so a kept one would outlast the task's drain time.
      - --serverstransport.maxidleconnsperhost=-1
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
    ports: ["${PORT:-8084}:80"]
    deploy:
      resources:
        limits:
          memory: 512M

  shop:
    <<: *site
    deploy:
      <<: *deploy
      labels:
        traefik.enable: "true"
        traefik.swarm.lbswarm: "true"
        traefik.http.routers.shop.rule: Host(`shop.localhost`)
        traefik.http.services.shop.loadbalancer.server.port: "80"

  admin:
    <<: *site
    deploy:
      <<: *deploy
      labels:
        traefik.enable: "true"
        traefik.swarm.lbswarm: "true"
        traefik.http.routers.admin.rule: Host(`admin.localhost`)
        traefik.http.services.admin.loadbalancer.server.port: "80"
