# Prepares and seals any machine over SSH. Afterwards, shut it down and copy its disk.
#
#   packer build -var host=192.0.2.7 -var key=~/.ssh/id_ed25519 \
#     -var release=nodeagent-0.8.0-x86_64.pyz -var cluster=cluster.yaml packer/machine.pkr.hcl

variable "release" {
  type        = string
  description = "The single-file binary from a nodeagent release."
}

variable "cluster" {
  type        = string
  description = "The cluster file, which sets the Consul version and the Docker options in the image."
}

variable "host" {
  type        = string
  description = "The machine's address. It must allow root to log in over SSH."
}

variable "key" {
  type        = string
  description = "The private key file for logging in as root."
}

source "null" "machine" {
  ssh_host             = var.host
  ssh_username         = "root"
  ssh_private_key_file = var.key
}

build {
  sources = ["source.null.machine"]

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
