# shellcheck shell=bash disable=SC2154 # The caller sets `gateways` to the URLs of two S3 gateways of one store.
# Requests to an S3 store with the key in the environment, and races of conditional writes.

# s3 GATEWAY METHOD PATH [CURL_ARGUMENT...]: prints the response's status.
s3() {
  curl --silent --max-time 60 --output /dev/null --write-out '%{http_code}\n' --aws-sigv4 aws:amz:us-east-1:s3 \
    --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
    --header 'Content-Type: application/octet-stream' --request "$2" "${@:4}" "${gateways[$1]}/$3"
}

# one_wins OBJECT HEADER: of eight concurrent writes, spread over both gateways, exactly one succeeds, and both return its value.
one_wins() {
  local writer statuses winner
  statuses="$(
    for writer in {1..8}; do
      echo "$(s3 $((writer % 2)) PUT "$1" --header "$2" --data "$2 $writer") $writer" &
    done
    wait
  )"
  winner="$(sed -n 's/^200 //p' <<<"$statuses")"
  [[ "$winner" == [1-8] ]] || {
    echo "$1 with $2: the statuses were ${statuses//$'\n'/, }"
    return 1
  }
  etag="$(printf %s "$2 $winner" | md5sum | cut -d ' ' -f 1)"
  prints 200 s3 0 GET "$1" --header "If-Match: \"$etag\"" && prints 200 s3 1 GET "$1" --header "If-Match: \"$etag\""
}

races() {
  local round etag
  for round in {1..25}; do
    one_wins "cluster/race/$round" 'If-None-Match: *' && one_wins "cluster/race/$round" "If-Match: $etag" || return
  done
}
