# One resource of each kind, for tests/tests/terraform.rs.
terraform {
  required_providers {
    docker = { source = "kreuzwerker/docker" }
  }
}

variable "release" { default = "1" }
variable "password" { default = "1" }

data "docker_image" "busybox" { name = "busybox:latest" }

resource "docker_network" "back" { name = "back" }

resource "docker_network" "front" {
  name   = "front"
  driver = "overlay"
}

resource "docker_volume" "data" { name = "data" }

resource "docker_container" "db" {
  name         = "db"
  image        = data.docker_image.busybox.id
  command      = ["forever"]
  memory       = 64
  memory_swap  = 128
  network_mode = docker_network.back.name
  log_opts     = { tag = "{{.Name}}" }
  networks_advanced { name = docker_network.back.name }
  labels {
    label = "app"
    value = "db"
  }
  ports {
    internal = 5432
    external = 5432
  }
  volumes {
    volume_name    = docker_volume.data.name
    container_path = "/data"
  }
}

resource "docker_secret" "password" {
  name = "password-${var.password}"
  data = base64encode(var.password)
  lifecycle { create_before_destroy = true }
}

resource "docker_config" "site" {
  name = "site"
  data = base64encode("site")
}

resource "docker_service" "web" {
  name = "web"
  mode {
    replicated { replicas = 2 }
  }
  task_spec {
    networks_advanced { id = docker_network.front.id }
    resources {
      limits {
        nano_cpus    = 100000000
        memory_bytes = 67108864
      }
    }
    container_spec {
      image = "busybox:latest"
      args  = ["forever"]
      env   = { RELEASE = var.release }
      secrets {
        secret_id   = docker_secret.password.id
        secret_name = docker_secret.password.name
        file_name   = "password"
      }
      configs {
        config_id   = docker_config.site.id
        config_name = docker_config.site.name
        file_name   = "/etc/site"
      }
    }
  }
  endpoint_spec {
    ports {
      target_port    = 80
      published_port = 8080
      publish_mode   = "host"
    }
  }
}
