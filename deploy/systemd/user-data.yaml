#cloud-config
# For machines that come and go: each one that an auto-scaling group starts with this joins the cluster, catches up and
# votes. On its way out it is shut down, systemd stops netsy, and the node leaves.
#
# Before: a machine image with netsy and netsy.service installed as the latter says, and the AWS command line; the CA of
# `netsy certs ca --cluster-id prod-1` in the Parameter Store, as SecureStrings; a role for the machines that may read those
# two and use the bucket. That role can make certificates for anybody, operators too: keep other programs off these machines.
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
      # Makes this machine's certificate, valid for a year; a node that runs notices it by itself.
      set -eu
      umask 077

      export AWS_REGION=eu-central-1
      id=$(cat /var/lib/cloud/data/instance-id)
      address=$(hostname -I | cut -d ' ' -f 1)

      # In memory: the CA's key never reaches the disk.
      ca=$(mktemp -d -p /dev/shm)
      trap 'rm -rf "$ca"' EXIT
      for file in ca.crt ca.key; do
        # On Google Cloud: gcloud secrets versions access latest --secret "netsy-${file%.*}-${file#*.}"
        aws ssm get-parameter --with-decryption --name "/netsy/prod-1/$file" \
          --query Parameter.Value --output text >"$ca/$file"
      done
      netsy certs node "$id" --host "$address" --dir "$ca"

      # The key first: there is never a certificate without its key.
      mkdir -p /etc/netsy/tls
      cp "$ca/ca.crt" "$ca/node-$id.key" /etc/netsy/tls/
      cp "$ca/node-$id.crt" /etc/netsy/tls/
      chown -R netsy: /etc/netsy/tls

  - path: /etc/systemd/system/netsy-certificate.service
    content: |
      [Service]
      Type=oneshot
      ExecStart=/usr/local/sbin/netsy-certificate

  - path: /etc/systemd/system/netsy-certificate.timer
    content: |
      [Timer]
      OnCalendar=monthly
      RandomizedDelaySec=1d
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
      NETSY_TLS_SERVER_CERT=/etc/netsy/tls/node-$id.crt
      NETSY_TLS_SERVER_KEY=/etc/netsy/tls/node-$id.key
      END
      chown -R netsy: /etc/netsy
      chmod 755 /etc/netsy
      systemctl enable --now netsy netsy-certificate.timer

runcmd:
  - /usr/local/sbin/netsy-join
