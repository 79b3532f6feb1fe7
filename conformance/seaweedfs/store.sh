# shellcheck shell=bash
# SeaweedFS with the buckets and identities of docs/setups.md, and the policies of docs/security.md. The caller has
# `weed` in PATH, a network of its own, and the functions of ../clients/common.sh.

store_port=8333

# store_identities SECURITY_PAGE PREFIX: prints the gateway's settings. The keys are the manual's placeholders.
# shellcheck disable=SC2016 # The backticks are a code fence.
store_identities() {
  sed -n '/^```json$/,/^```$/ { /^```/d; s|/prod/|/'"$2"'/|; p }' "$1" | jq --slurp '
    def identity($name): {$name, credentials: [{accessKey: "\($name)_KEY_ID", secretKey: "\($name)_SECRET_KEY"}]};
    ["NODES", "BACKUP", "RESTORE"] as $names |
    if length != 3 then error("expected the policies of \($names)") else . end |
    {
      policies: [to_entries[] | {name: $names[.key], content: (.value | tojson)}],
      identities: [($names[] | identity(.) + {policyNames: [.]}), identity("ADMIN") + {actions: ["Admin"]}]
    }'
}

# store_request IDENTITY METHOD PATH [CURL_ARGUMENT...]: prints the response's status.
store_request() {
  curl --silent --max-time 60 --output /dev/null --write-out '%{http_code}\n' --aws-sigv4 aws:amz:us-east-1:s3 \
    --user "$1_KEY_ID:$1_SECRET_KEY" --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
    --request "$2" "${@:4}" "http://127.0.0.1:$store_port/$3"
}

# store_serve DIRECTORY: becomes the server, with the identities in DIRECTORY/identities.json.
store_serve() {
  exec weed server -dir "$1" -ip 127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB 64 -volume.max 100 -volume.port 9340 \
    -volume.minFreeSpace 0 -s3 -s3.ip.bind 0.0.0.0 -s3.port "$store_port" -s3.config "$1/identities.json" \
    -s3.autoCreateBucket=false -s3.allowDeleteBucketNotEmpty >>"$1/log" 2>&1
}

# store_start DIRECTORY SECURITY_PAGE PREFIX: sets `store_pid`.
store_start() {
  mkdir "$1" || return
  store_identities "$2" "$3" >"$1/identities.json" || return
  store_serve "$1" </dev/null &
  # shellcheck disable=SC2034 # For the caller.
  store_pid=$!

  within 120 prints 200 store_request ADMIN PUT my-bucket || return
  prints 200 store_request ADMIN PUT my-backups || return
  echo 'fs.configure -locationPrefix /buckets/ -fsync -apply' | weed shell -master 127.0.0.1:9333
}

# The drill's disaster: the cluster's bucket is deleted with all its objects, and created again.
store_lose_bucket() {
  prints 204 store_request ADMIN DELETE my-bucket || return
  prints 404 store_request ADMIN GET my-bucket || return
  within 60 prints 200 store_request ADMIN PUT my-bucket
}
