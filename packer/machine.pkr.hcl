# Any machine, over SSH: afterwards it is sealed, and to be switched off and copied.
#
#   packer build -var host=192.0.2.7 -var key=~/.ssh/id_ed25519 \
#     -var release=nodeagent-0.4.0-x86_64.pyz -var cluster=cluster.yaml packer/machine.pkr.hcl

variable "release" {
  type        = string
  description = "The self-contained file of a release of nodeagent."
}

variable "cluster" {
  type        = string
  description = "The cluster file: which Consul is baked in, and with which options the Engine runs."
}

variable "host" {
  type        = string
  description = "The machine's address. Root can log in there."
}

variable "key" {
  type        = string
  description = "The file of root's private key for it."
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
