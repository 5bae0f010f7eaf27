"""The addresses that are the same on every node: those of DNS and of the metadata service."""

DNS_ADDRESS = "169.254.53.53"  # for containers; link-local, so no router forwards it

# Where most clouds have their metadata service, DigitalOcean among them
# (https://docs.digitalocean.com/products/droplets/how-to/access-metadata/).
METADATA_ADDRESS = "169.254.169.254"
#: The others are Scaleway's and Alibaba's, as cloud-init has them (DataSourceScaleway, …AliYun).
METADATA_ADDRESSES = (METADATA_ADDRESS, "169.254.42.42", "100.100.100.200")
