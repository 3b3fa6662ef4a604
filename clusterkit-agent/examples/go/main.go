// Shopping carts in memory, which survive a join, a drain and the death of a node. It needs only the standard library.
//
//	clusterkit dev -- clusterkit-agent --key segment:1 --hooks /clusterkit -- go run .
//	curl -X POST 127.0.0.1:28051/carts/ann/apple
//	curl 127.0.0.1:28052/carts/ann
//
// The owner of a cart sends each change to the other nodes of its partition. A node that is new to the partition copies
// it from the owner. No change is acknowledged while fewer than min_in_sync replicas are in sync.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"
	"unicode/utf8"
)

const (
	pageCarts           = 1000
	replicationAttempts = 20
)

type cart struct {
	// The fencing token comes first, so a late write of an earlier owner replaces nothing.
	Version [2]uint64 `json:"version"`
	Items   []string  `json:"items"`
}

// carts has the cart of each user.
type carts map[string]cart

// placement has the nodes of a partition, and in Node the id of this node.
type placement struct {
	Node      string
	WriteSet  []struct{ ID string } `json:"write_set"`
	InSync    []struct{ ID string } `json:"in_sync"`
	MinInSync int                   `json:"min_in_sync"`
}

// errNoEffect marks an error after which the client may retry.
var errNoEffect = errors.New("nothing was stored")

var (
	mutex      sync.Mutex
	partitions = map[string]carts{}
)

func main() {
	http.Handle("GET /carts/{user}", handler(read))
	http.Handle("POST /carts/{user}/{item}", handler(add))
	http.HandleFunc("POST /clusterkit/acquired", notNeeded)
	http.HandleFunc("POST /clusterkit/release", notNeeded)
	http.Handle("POST /clusterkit/copy", handler(copyPartition))
	http.Handle("POST /clusterkit/delete", handler(deletePartition))
	http.Handle("POST /clusterkit/peer/merge/{partition}", handler(receive))
	http.Handle("POST /clusterkit/peer/page", handler(page))
	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), nil))
}

// notNeeded tells the agent that a hook is missing on purpose. A 404 could also be a mistyped --hooks.
func notNeeded(w http.ResponseWriter, _ *http.Request) {
	w.WriteHeader(http.StatusNotImplemented)
}

func read(r *http.Request) (any, error) {
	mutex.Lock()
	defer mutex.Unlock()
	return append([]string{}, partitions[r.Header.Get("x-clusterkit-partition")][r.PathValue("user")].Items...), nil
}

func add(r *http.Request) (any, error) {
	partition, user := r.Header.Get("x-clusterkit-partition"), r.PathValue("user")
	token, err := strconv.ParseUint(r.Header.Get("x-clusterkit-fencing-token"), 10, 64)
	if err != nil {
		return nil, err
	}
	if _, err := writablePlacement(r.Context(), partition); err != nil {
		return nil, fmt.Errorf("%w: %w", errNoEffect, err)
	}
	mutex.Lock()
	before := partitions[partition][user]
	after := cart{[2]uint64{token, before.Version[1] + 1}, append(slices.Clone(before.Items), r.PathValue("item"))}
	merge(partition, carts{user: after})
	mutex.Unlock()

	// A node that is down leaves the write set.
	for range replicationAttempts {
		if err = replicate(r.Context(), partition, carts{user: after}); err == nil {
			return after.Items, nil
		}
		time.Sleep(200 * time.Millisecond)
	}
	return nil, err
}

// replicate sends a write to the write set. Call it after storing the write: a node that is not in the set yet gets the
// write with its copy.
func replicate(ctx context.Context, partition string, write carts) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	// The write set may have shrunk to this node alone since the first check.
	placement, err := writablePlacement(ctx, partition)
	if err != nil {
		return err
	}
	for _, node := range placement.WriteSet {
		if node.ID == placement.Node {
			continue
		}
		if err := agent(ctx, "POST", "/v1/nodes/"+url.PathEscape(node.ID)+"/merge/"+partition, write, new(any)); err != nil {
			return err
		}
	}
	return nil
}

// writablePlacement returns the nodes of a partition, or an error if too few of them are in sync for a write.
func writablePlacement(ctx context.Context, partition string) (placement, error) {
	var found placement
	err := agent(ctx, "GET", "/v1/partitions/"+partition, nil, &found)
	if err == nil && len(found.InSync) < found.MinInSync {
		err = fmt.Errorf("in_sync has %d replicas, must have %d", len(found.InSync), found.MinInSync)
	}
	return found, err
}

// merge keeps the newer version of each cart. The caller holds the mutex.
func merge(partition string, received carts) {
	if partitions[partition] == nil {
		partitions[partition] = carts{}
	}
	for user, cart := range received {
		if known := partitions[partition][user]; slices.Compare(cart.Version[:], known.Version[:]) > 0 {
			partitions[partition][user] = cart
		}
	}
}

func receive(r *http.Request) (any, error) {
	var received carts
	if err := json.NewDecoder(r.Body).Decode(&received); err != nil {
		return nil, err
	}
	mutex.Lock()
	defer mutex.Unlock()
	merge(r.PathValue("partition"), received)
	return nil, nil
}

func page(r *http.Request) (any, error) {
	var after struct{ User string }
	if err := json.NewDecoder(r.Body).Decode(&after); err != nil {
		return nil, err
	}
	mutex.Lock()
	defer mutex.Unlock()
	all, users, page := partitions[r.Header.Get("x-clusterkit-partition")], []string{}, carts{}
	for user := range all {
		if user > after.User {
			users = append(users, user)
		}
	}
	slices.Sort(users)
	for _, user := range users[:min(len(users), pageCarts)] {
		page[user] = all[user]
	}
	return page, nil
}

func copyPartition(r *http.Request) (any, error) {
	var hook struct{ Partition json.Number }
	if err := json.NewDecoder(r.Body).Decode(&hook); err != nil {
		return nil, err
	}
	partition := hook.Partition.String()
	for last := ""; ; {
		var page carts
		err := agent(r.Context(), "POST", "/v1/partitions/"+partition+"/primary/page", map[string]string{"user": last}, &page)
		if err != nil || len(page) == 0 {
			return nil, err
		}
		mutex.Lock()
		merge(partition, page)
		mutex.Unlock()
		for user := range page {
			last = max(last, user)
		}
	}
}

func deletePartition(r *http.Request) (any, error) {
	var hook struct{ Partition json.Number }
	err := json.NewDecoder(r.Body).Decode(&hook)
	mutex.Lock()
	defer mutex.Unlock()
	delete(partitions, hook.Partition.String())
	return nil, err
}

// agent sends JSON to the local API, and decodes its response into result.
func agent(ctx context.Context, method, path string, document, result any) error {
	body, err := json.Marshal(document)
	if err != nil {
		return err
	}
	request, err := http.NewRequestWithContext(ctx, method, "http://"+os.Getenv("CLUSTERKIT_AGENT_API")+path, bytes.NewReader(body))
	if err != nil {
		return err
	}
	request.Header.Set("Authorization", "Bearer "+os.Getenv("CLUSTERKIT_AGENT_TOKEN"))
	request.Header.Set("Content-Type", "application/json")
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if body, err = io.ReadAll(response.Body); err != nil {
		return err
	}
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s %s: %s: %s", method, path, response.Status, body)
	}
	return json.Unmarshal(body, result)
}

// handler responds with JSON. Any error but errNoEffect is a 500, which is an unknown outcome.
type handler func(*http.Request) (any, error)

func (handle handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	// JSON would change any other name, and the replicas would store another cart.
	if !utf8.ValidString(r.URL.Path) {
		http.Error(w, "the path must be UTF-8", http.StatusBadRequest)
		return
	}
	result, err := handle(r)
	if errors.Is(err, errNoEffect) {
		w.Header().Set("x-clusterkit-no-effect", "1")
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
		return
	}
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	json.NewEncoder(w).Encode(result)
}
