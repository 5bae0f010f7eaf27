# For Packer 1.7 and newer, once: packer init packer/plugins
# It is a separate file because 1.6, which has the plugin built in, refuses this block.
packer {
  required_plugins {
    digitalocean = {
      source  = "github.com/digitalocean/digitalocean"
      version = ">= 1.0.4"
    }
  }
}
