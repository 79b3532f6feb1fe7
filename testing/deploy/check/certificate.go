package main

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// Does what cert-manager's CSI driver does for a volume with these attributes: a key, and a certificate for just what they ask.
func issue(attributes map[string]string, pod, certs, folder string) error {
	ca, err := tls.LoadX509KeyPair(filepath.Join(certs, "ca.crt"), filepath.Join(certs, "ca.key"))
	if err != nil {
		return err
	}
	variables := map[string]string{"POD_NAME": pod, "POD_NAMESPACE": "default"}
	list := func(name string) []string {
		text := os.Expand(attributes["csi.cert-manager.io/"+name], func(key string) string { return variables[key] })
		if text == "" {
			return nil
		}
		return strings.Split(text, ",")
	}
	duration, err := time.ParseDuration(attributes["csi.cert-manager.io/duration"])
	if err != nil {
		return err
	}
	wanted := &x509.Certificate{
		SerialNumber: big.NewInt(time.Now().UnixNano()),
		Subject:      pkix.Name{CommonName: strings.Join(list("common-name"), "")},
		NotBefore:    time.Now().Add(-time.Minute),
		NotAfter:     time.Now().Add(duration),
		DNSNames:     list("dns-names"),
	}
	for _, address := range list("ip-sans") {
		wanted.IPAddresses = append(wanted.IPAddresses, net.ParseIP(address))
	}
	for _, text := range list("uri-sans") {
		uri, err := url.ParseRequestURI(text)
		if err != nil {
			return err
		}
		wanted.URIs = append(wanted.URIs, uri)
	}
	for _, usage := range list("key-usages") {
		switch usage {
		case "digital signature":
			wanted.KeyUsage |= x509.KeyUsageDigitalSignature
		case "server auth":
			wanted.ExtKeyUsage = append(wanted.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
		case "client auth":
			wanted.ExtKeyUsage = append(wanted.ExtKeyUsage, x509.ExtKeyUsageClientAuth)
		default:
			return fmt.Errorf("key usage %q", usage)
		}
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	signed, err := x509.CreateCertificate(rand.Reader, wanted, ca.Leaf, key.Public(), ca.PrivateKey)
	if err != nil {
		return err
	}
	secret, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return err
	}
	for name, block := range map[string]*pem.Block{
		"ca.crt":  {Type: "CERTIFICATE", Bytes: ca.Leaf.Raw},
		"tls.crt": {Type: "CERTIFICATE", Bytes: signed},
		"tls.key": {Type: "PRIVATE KEY", Bytes: secret},
	} {
		if err := os.WriteFile(filepath.Join(folder, name), pem.EncodeToMemory(block), 0o600); err != nil {
			return err
		}
	}
	return nil
}
