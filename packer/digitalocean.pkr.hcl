# Builds a DigitalOcean snapshot for droplets that become nodes as soon as they have booted:
#
#   export DIGITALOCEAN_API_TOKEN=...        # DIGITALOCEAN_TOKEN for Packer 1.7 and newer
#   packer build -var release=nodeagent-0.8.0-x86_64.pyz -var cluster=cluster.yaml \
#     packer/digitalocean.pkr.hcl

variable "release" {
  type        = string
  description = "The single-file binary from a nodeagent release."
}

variable "cluster" {
  type        = string
  description = "The cluster file, which sets the Consul version and the Docker options in the image."
}

variable "name" {
  type        = string
  default     = "nodeagent-{{timestamp}}"
  description = "The snapshot's name."
}

variable "image" {
  type        = string
  default     = "debian-13-x64"
  description = "The base image of the snapshot."
}

variable "region" {
  type    = string
  default = "nyc3"
}

variable "size" {
  type        = string
  default     = "s-1vcpu-1gb"
  description = "The size of the build droplet. Droplets created from the snapshot need a disk at least as large."
}

source "digitalocean" "node" {
  image         = var.image
  region        = var.region
  size          = var.size
  ssh_username  = "root"
  snapshot_name = var.name
}

build {
  sources = ["source.digitalocean.node"]

  provisioner "file" {
    source      = var.release
    destination = "/tmp/nodeagent.pyz"
  }

  provisioner "file" {
    source      = var.cluster
    destination = "/tmp/cluster.yaml"
  }

  provisioner "shell" {
    script = "${path.root}/provision.sh"
  }
}
