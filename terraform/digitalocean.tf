# Creates the droplets and the firewall for a cluster, with Terraform or OpenTofu:
#
#   export DIGITALOCEAN_TOKEN=...
#   tofu init && tofu apply
#   tofu output -raw machines | nodeagent bootstrap demo -
#
# To add workers, apply with -var workers=2 and repeat the last command.

terraform {
  required_providers {
    digitalocean = {
      source  = "digitalocean/digitalocean"
      version = "~> 2.0"
    }
  }
}

variable "cluster" {
  type        = string
  default     = "demo"
  description = "The name of the cluster, which is also used for its tag and its firewall."
}

variable "servers" {
  type        = number
  default     = 3
  description = "How many machines form the quorum and manage the Swarm."
}

variable "workers" {
  type    = number
  default = 1
}

variable "region" {
  type    = string
  default = "nyc3"
}

variable "size" {
  type    = string
  default = "s-1vcpu-1gb"
}

variable "image" {
  type        = string
  default     = "debian-13-x64"
  description = "An image slug, or the ID of your own snapshot."
}

data "digitalocean_ssh_keys" "all" {}

resource "digitalocean_tag" "cluster" {
  name = var.cluster
}

resource "digitalocean_firewall" "cluster" {
  name = var.cluster
  tags = [digitalocean_tag.cluster.id]

  # SSH, HTTP, HTTPS and HTTP/3
  dynamic "inbound_rule" {
    for_each = [["tcp", "22"], ["tcp", "80"], ["tcp", "443"], ["udp", "443"]]
    content {
      protocol         = inbound_rule.value[0]
      port_range       = inbound_rule.value[1]
      source_addresses = ["0.0.0.0/0"]
    }
  }

  dynamic "inbound_rule" {
    for_each = ["tcp", "udp"]
    content {
      protocol    = inbound_rule.value
      port_range  = "1-65535"
      source_tags = [digitalocean_tag.cluster.id]
    }
  }

  inbound_rule {
    protocol    = "icmp"
    source_tags = [digitalocean_tag.cluster.id]
  }

  dynamic "outbound_rule" {
    for_each = ["tcp", "udp"]
    content {
      protocol              = outbound_rule.value
      port_range            = "1-65535"
      destination_addresses = ["0.0.0.0/0"]
    }
  }

  outbound_rule {
    protocol              = "icmp"
    destination_addresses = ["0.0.0.0/0"]
  }
}

locals {
  servers = [for number in range(var.servers) : "server${number + 1}"]
  workers = [for number in range(var.workers) : "worker${number + 1}"]
}

resource "digitalocean_droplet" "node" {
  for_each   = toset(concat(local.servers, local.workers))
  name       = each.key
  image      = var.image
  region     = var.region
  size       = var.size
  ssh_keys   = data.digitalocean_ssh_keys.all.ssh_keys[*].id
  tags       = [digitalocean_tag.cluster.id]
  depends_on = [digitalocean_firewall.cluster]

  # Otherwise a new image would replace all servers at once. Replace them one at a time:
  # tofu apply -replace='digitalocean_droplet.node["server1"]'
  lifecycle {
    ignore_changes = [image, ssh_keys, user_data]
  }
}

output "machines" {
  description = "The machine list for `nodeagent bootstrap`."
  value = join("", [
    for droplet in digitalocean_droplet.node :
    "${droplet.name} ${droplet.ipv4_address} ${droplet.ipv4_address_private}\n"
  ])
}
