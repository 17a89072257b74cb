// Measures consistent gets through the watch cache of Kubernetes 1.38. Before the cache answers, it must know that it
// has all changes up to the current revision, so it waits for a progress notification of the store.
//
// The resource that is read does not change, while another one is written 500 times a second.
//
//	go run . 127.0.0.1:2379
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"path"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apiserver/pkg/apis/example"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/cacher"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/apiserver/pkg/storage/storagebackend/factory"
)

const (
	prefix = "/pods"
	key    = prefix + "/default/quiet"
	gets   = 200
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// newStorage returns the storage layer of an API server for one resource, with its watch cache.
func newStorage(ctx context.Context, endpoints []string) storage.Interface {
	scheme := runtime.NewScheme()
	metav1.AddToGroupVersion(scheme, metav1.SchemeGroupVersion)
	check(example.AddToScheme(scheme))
	check(examplev1.AddToScheme(scheme))
	codec := serializer.NewCodecFactory(scheme).LegacyCodec(examplev1.SchemeGroupVersion)

	config := storagebackend.NewDefaultConfig("/registry", codec)
	config.Transport.ServerList = endpoints
	resource := schema.GroupResource{Resource: "pods"}
	newPod := func() runtime.Object { return &example.Pod{} }
	newList := func() runtime.Object { return &example.PodList{} }
	splitKey := func(key string) (name, namespace string, err error) {
		return path.Base(key), path.Base(path.Dir(key)), nil
	}
	store, _, err := factory.Create(*config.ForResource(resource), newPod, newList, splitKey, prefix)
	check(err)

	cache, err := cacher.NewCacherFromConfig(cacher.Config{
		Storage:             store,
		Versioner:           storage.APIObjectVersioner{},
		GroupResource:       resource,
		EventsHistoryWindow: config.EventsHistoryWindow,
		ResourcePrefix:      prefix,
		KeyFunc:             func(pod runtime.Object) (string, error) { return storage.NamespaceKeyFunc(prefix+"/", pod) },
		GetAttrsFunc:        storage.DefaultNamespaceScopedAttr,
		NewFunc:             newPod,
		NewListFunc:         newList,
		Codec:               codec,
	})
	check(err)
	check(cache.Wait(ctx))
	return cacher.NewCacheDelegator(cache, store)
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: go run . ENDPOINT[,ENDPOINT...] (of an empty cluster)")
	}
	ctx, endpoints := context.Background(), strings.Split(os.Args[1], ",")
	pods := newStorage(ctx, endpoints)
	check(pods.Create(ctx, key, &example.Pod{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: "quiet"}}, nil, 0))

	writer, err := clientv3.New(clientv3.Config{Endpoints: endpoints})
	check(err)
	go func() {
		for range time.Tick(2 * time.Millisecond) {
			_, err := writer.Put(ctx, "/registry/leases/node", "renewed")
			check(err)
		}
	}()

	times := make([]time.Duration, gets)
	for n := range times {
		time.Sleep(10 * time.Millisecond)
		began := time.Now()
		check(pods.Get(ctx, key, storage.GetOptions{}, &example.Pod{}))
		times[n] = time.Since(began).Round(10 * time.Microsecond)
	}
	slices.Sort(times)
	fmt.Printf("%d gets: median %v, p90 %v, p99 %v\n", gets, times[gets/2], times[gets*9/10], times[gets*99/100])
}
