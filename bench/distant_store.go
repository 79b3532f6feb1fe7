package main

import (
	"cmp"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

const (
	distantBucket = "bench"
	// As on S3.
	objectsPerListing = 1000
)

// A distantStore serves the directory of a file store as a read-only S3 bucket, and delays every request.
// NETSY_TEST_STORE_LATENCY cannot replace it, because a command that only reads a directory ignores that variable.
type distantStore struct {
	*httptest.Server
	files           fs.FS
	delay           time.Duration
	requests, bytes atomic.Int64
}

func serveDistantStore(directory string, delay time.Duration) *distantStore {
	s := &distantStore{files: os.DirFS(directory), delay: delay}
	s.Server = httptest.NewServer(http.HandlerFunc(s.serve))
	return s
}

// environment has all variables for a client, so that none of the caller's can lead it to another store.
func (s *distantStore) environment() []string {
	return []string{"AWS_ENDPOINT_URL=" + s.URL, "AWS_ALLOW_HTTP=true", "AWS_REGION=us-east-1", "AWS_ACCESS_KEY_ID=bench",
		"AWS_SECRET_ACCESS_KEY=bench", "AWS_EC2_METADATA_DISABLED=true", "TMPDIR=" + os.TempDir()}
}

func (s *distantStore) serve(w http.ResponseWriter, r *http.Request) {
	s.requests.Add(1)
	time.Sleep(s.delay)

	var err error
	switch {
	case r.Method != http.MethodGet && r.Method != http.MethodHead:
		http.Error(w, "<Error><Code>AccessDenied</Code></Error>", http.StatusForbidden)
	case r.URL.Query().Has("list-type"):
		err = s.list(w, r)
	default:
		err = s.get(w, r)
	}

	if errors.Is(err, fs.ErrNotExist) {
		http.Error(w, "<Error><Code>NoSuchKey</Code></Error>", http.StatusNotFound)
	} else if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
	}
}

func (s *distantStore) get(w http.ResponseWriter, r *http.Request) error {
	file, err := s.files.Open(strings.TrimPrefix(r.URL.Path, "/"+distantBucket+"/"))
	if err != nil {
		return err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return err
	}

	w.Header().Set("ETag", entityTag(info))
	w.Header().Set("Content-Type", "application/octet-stream")
	http.ServeContent(w, r, "", info.ModTime(), countedReader{file.(io.ReadSeeker), &s.bytes})
	return nil
}

func (s *distantStore) list(w io.Writer, r *http.Request) error {
	query := r.URL.Query()
	keys, err := s.keys(query.Get("prefix"), cmp.Or(query.Get("continuation-token"), query.Get("start-after")))
	if err != nil {
		return err
	}

	type object struct {
		Key, ETag    string
		Size         int64
		LastModified time.Time
	}
	var page struct {
		XMLName               struct{} `xml:"ListBucketResult"`
		Contents              []object
		IsTruncated           bool
		NextContinuationToken string `xml:",omitempty"`
	}
	if page.IsTruncated = len(keys) > objectsPerListing; page.IsTruncated {
		keys = keys[:objectsPerListing]
		page.NextContinuationToken = keys[len(keys)-1]
	}
	for _, key := range keys {
		// Garbage collection may have deleted the object meanwhile.
		if info, err := fs.Stat(s.files, key); err == nil {
			page.Contents = append(page.Contents, object{key, entityTag(info), info.Size(), info.ModTime().UTC()})
		}
	}
	return xml.NewEncoder(w).Encode(page)
}

// keys returns the sorted keys that have the prefix and follow `after`.
func (s *distantStore) keys(prefix, after string) (keys []string, err error) {
	err = fs.WalkDir(s.files, path.Dir(prefix), func(key string, entry fs.DirEntry, err error) error {
		switch {
		case errors.Is(err, fs.ErrNotExist):
			return nil
		case key == ".netsy":
			return fs.SkipDir
		case err == nil && !entry.IsDir() && strings.HasPrefix(key, prefix) && key > after:
			keys = append(keys, key)
		}
		return err
	})
	slices.Sort(keys)
	return keys, err
}

// contents returns the size of all objects, and the number of snapshots.
func (s *distantStore) contents() (bytes int64, snapshots int, err error) {
	keys, err := s.keys("", "")
	for _, key := range keys {
		if info, err := fs.Stat(s.files, key); err == nil {
			bytes += info.Size()
		}
		if path.Base(key) == "manifest.json" {
			snapshots++
		}
	}
	return bytes, snapshots, err
}

func entityTag(info fs.FileInfo) string {
	return fmt.Sprintf(`"%x-%x"`, info.ModTime().UnixNano(), info.Size())
}

type countedReader struct {
	io.ReadSeeker
	bytes *atomic.Int64
}

func (r countedReader) Read(buffer []byte) (int, error) {
	count, err := r.ReadSeeker.Read(buffer)
	r.bytes.Add(int64(count))
	return count, err
}
