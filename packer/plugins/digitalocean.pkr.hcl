# With Packer 1.7 and newer, run this once: packer init packer/plugins
# This is a separate file because Packer 1.6, which has the plugin built in, rejects this block.
packer {
  required_plugins {
    digitalocean = {
      source  = "github.com/digitalocean/digitalocean"
      version = ">= 1.0.4"
    }
  }
}
