#cloud-config
# For machines that come and go: each one that an auto-scaling group starts with this joins the cluster, catches up and
# votes. On its way out it is shut down, systemd stops netsy, and the node leaves.
#
# You need a machine image with netsy and netsy.service installed as the latter says, and with Vault's command line. Give the
# machines a cloud role that may use the bucket. Vault keeps the CA's key, and issues the machines only node certificates:
#
#   vault secrets enable -path=netsy -max-lease-ttl=87600h pki
#   vault write netsy/root/generate/internal common_name=prod-1 key_type=ec ttl=87600h
#   vault write netsy/roles/node allow_any_name=true allowed_uri_sans='netsy://prod-1/peer/*' key_type=ec max_ttl=720h
#   echo 'path "netsy/issue/node" { capabilities = ["update"] }' | vault policy write netsy-node -
#
# In Vault's auth method for your cloud, bind the machines' role to that policy, in a role named netsy-node. Issue the
# certificates of clients and operators through other roles, with their own URIs.
#
# The group: three machines in three zones, replaced one at a time, each once the last is ready (/readyz on port 8080). Let the
# group judge a machine by /livez or by the cloud's own checks, not by /readyz: when a quorum is lost no node is ready, and
# a group that then replaces them all throws away the disks that could bring it back.

write_files:
  - path: /etc/netsy/cluster.jsonc
    content: |
      {
        "cluster_id": "prod-1",
        "storage": { "provider": "s3", "bucket_name": "my-netsy-bucket", "region": "eu-central-1" },
      }

  - path: /usr/local/sbin/netsy-certificate
    permissions: "0755"
    content: |
      #!/bin/sh
      # Fetches this machine's certificate, which is valid for 30 days. A running node reloads it.
      set -eu
      umask 077

      export VAULT_ADDR=https://vault.example.org:8200 HOME=/root
      id=$(cat /var/lib/cloud/data/instance-id)
      address=$(hostname -I | cut -d ' ' -f 1)
      VAULT_TOKEN=$(vault login -token-only -method=aws role=netsy-node)
      export VAULT_TOKEN

      mkdir -p /etc/netsy/tls
      cd /etc/netsy/tls
      vault read -field=certificate netsy/cert/ca >ca.new
      # The key and its certificate share a file, so that they are replaced together.
      vault write -field=certificate netsy/issue/node format=pem_bundle ttl=720h common_name="$id" \
        uri_sans="netsy://prod-1/peer/$id" ip_sans="$address,127.0.0.1" >node.new
      chown -R netsy: .
      mv ca.new ca.crt
      mv node.new node.pem

  - path: /etc/systemd/system/netsy-certificate.service
    content: |
      [Service]
      Type=oneshot
      ExecStart=/usr/local/sbin/netsy-certificate

  - path: /etc/systemd/system/netsy-certificate.timer
    content: |
      [Timer]
      OnCalendar=daily
      RandomizedDelaySec=6h
      Persistent=yes

      [Install]
      WantedBy=timers.target

  - path: /usr/local/sbin/netsy-join
    permissions: "0755"
    content: |
      #!/bin/sh
      # Gives this machine its node id and certificate, and starts netsy.
      set -eu
      umask 077

      id=$(cat /var/lib/cloud/data/instance-id)
      address=$(hostname -I | cut -d ' ' -f 1)
      /usr/local/sbin/netsy-certificate
      cat >/etc/netsy/netsy.env <<END
      NETSY_CONFIG=/etc/netsy/cluster.jsonc
      NETSY_NODE_ID=$id
      NETSY_ADVERTISE_CLIENT=https://$address:2379
      NETSY_ADVERTISE_PEER=https://$address:2380
      NETSY_TLS_CA_CERT=/etc/netsy/tls/ca.crt
      NETSY_TLS_SERVER_CERT=/etc/netsy/tls/node.pem
      NETSY_TLS_SERVER_KEY=/etc/netsy/tls/node.pem
      END
      chown -R netsy: /etc/netsy
      chmod 755 /etc/netsy
      systemctl enable --now netsy netsy-certificate.timer

runcmd:
  - /usr/local/sbin/netsy-join
