package main

import (
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"
)

const (
	storedBytes = 2048
	// The hexadecimal digits that stand for an object's container IDs, image digests and addresses.
	ownDigits = 512
	// Those that stand for what an update changes, such as timestamps.
	changingDigits = 64
)

// Field numbers in Kubernetes' protobuf.
const (
	envelopeTypes, envelopeBody                                 = 1, 2
	typesVersion, typesKind                                     = 1, 2
	bodyMetadata                                                = 1
	metaName, metaNamespace, metaUID, metaCreated, metaDeleted  = 1, 3, 5, 8, 9
	metaLabels, metaAnnotations, metaOwners                     = 11, 12, 13
	ownerKind, ownerName, ownerUID, ownerVersion, ownerControls = 1, 3, 4, 5, 6
	entryKey, entryValue                                        = 1, 2
	timeSeconds                                                 = 1
)

// sharedText fills every value. Like a Pod's spec and managedFields, it compresses a little alone and well beside its copies.
var sharedText = func() string {
	words := strings.Fields(`containers image imagePullPolicy name ports containerPort protocol resources limits requests cpu
		memory volumeMounts mountPath readOnly dnsPolicy restartPolicy schedulerName securityContext tolerations conditions
		lastProbeTime lastTransitionTime status type hostIP podIP phase startTime holderIdentity renewTime env valueFrom`)
	random, text := rand.New(rand.NewPCG(0, 0)), ""
	for len(text) < storedBytes {
		text += fmt.Sprintf(`"f:%s":{},`, words[random.IntN(len(words))])
	}
	return text
}()

type objectKind struct{ version, name, resource string }

var (
	namespaceKind  = objectKind{"v1", "Namespace", "namespaces"}
	podKind        = objectKind{"v1", "Pod", "pods"}
	configMapKind  = objectKind{"v1", "ConfigMap", "configmaps"}
	secretKind     = objectKind{"v1", "Secret", "secrets"}
	leaseKind      = objectKind{"coordination.k8s.io/v1", "Lease", "leases"}
	replicaSetKind = objectKind{"apps/v1", "ReplicaSet", "replicasets"}
	deploymentKind = objectKind{"apps/v1", "Deployment", "deployments"}
)

// A storedObject is a Kubernetes object as the API server stores it. It has only metadata, with its bulk in annotations.
type storedObject struct {
	kind                 objectKind
	namespace, name, key string
	controller           *storedObject
	// An update changes only the last changingDigits bytes, so that it needs no encoding.
	value []byte
}

func newStoredObject(kind objectKind, namespace, name string, controller *storedObject) *storedObject {
	o := &storedObject{kind: kind, namespace: namespace, name: name, controller: controller}
	o.key = strings.ReplaceAll(fmt.Sprintf("/registry/%s/%s/%s", kind.resource, namespace, name), "//", "/")
	o.encode(false)
	return o
}

func (o *storedObject) uid() string {
	sum := sha256.Sum256([]byte(o.key))
	return fmt.Sprintf("%x-%x-%x-%x-%x", sum[:4], sum[4:6], sum[6:8], sum[8:10], sum[10:16])
}

func (o *storedObject) update() {
	var random [changingDigits / 2]byte
	for i := 0; i < len(random); i += 8 {
		binary.LittleEndian.PutUint64(random[i:], rand.Uint64())
	}
	hex.Encode(o.value[len(o.value)-changingDigits:], random[:])
}

// mark gives the object a deletionTimestamp.
func (o *storedObject) mark() { o.encode(true) }

func (o *storedObject) encode(isMarked bool) {
	now := message{}.number(timeSeconds, uint64(time.Now().Unix()))
	metadata := message{}.text(metaName, o.name).text(metaNamespace, o.namespace).text(metaUID, o.uid()).nested(metaCreated, now)
	if isMarked {
		metadata = metadata.nested(metaDeleted, now)
	}
	metadata = metadata.entry(metaLabels, "app.kubernetes.io/part-of", o.namespace)
	if owner := o.controller; owner != nil {
		metadata = metadata.nested(metaOwners, message{}.text(ownerKind, owner.kind.name).text(ownerName, owner.name).
			text(ownerUID, owner.uid()).text(ownerVersion, owner.kind.version).number(ownerControls, 1))
	}

	types := message{}.text(typesVersion, o.kind.version).text(typesKind, o.kind.name)
	digits := hex.EncodeToString(randomBytes((ownDigits + changingDigits) / 2))
	filled := func(text string) []byte {
		body := message{}.nested(bodyMetadata, metadata.entry(metaAnnotations, "example.com/state", text+digits))
		return message("k8s\x00").nested(envelopeTypes, types).nested(envelopeBody, body)
	}
	o.value = filled(sharedText[:storedBytes-len(filled(""))])
}

// A message is encoded protobuf. Each method appends a field.
type message []byte

func (m message) number(field, value uint64) message {
	return binary.AppendUvarint(binary.AppendUvarint(m, field<<3), value)
}

func (m message) nested(field uint64, value message) message {
	const lengthDelimited = 2
	return append(binary.AppendUvarint(binary.AppendUvarint(m, field<<3|lengthDelimited), uint64(len(value))), value...)
}

func (m message) text(field uint64, value string) message { return m.nested(field, message(value)) }

// entry appends one entry of a map.
func (m message) entry(field uint64, key, value string) message {
	return m.nested(field, message{}.text(entryKey, key).text(entryValue, value))
}
