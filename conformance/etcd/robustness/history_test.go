// Resolves the unknown outcomes in the clients' history before etcd's linearizability search.

package robustness

import (
	"cmp"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
)

// resolveFailedTxns gives each failed transaction the revision at which the log has its effect, or else removes it.
//
// etcd does so only for unique writes that a watch has seen, and the search is exponential in the rest. A history that
// is not linearizable still fails: the search accepts either outcome for a failed request, and here it gets only one.
func resolveFailedTxns(reports []report.ClientReport, persisted []model.EtcdRequest) []report.ClientReport {
	// etcd's log also has transactions without an effect, which its validators match with the failed requests.
	if isControl() || len(persisted) == 0 {
		return reports
	}
	reports = slices.Clone(reports)
	var failed []*porcupine.Operation
	acknowledged := map[int64]bool{}
	for i := range reports {
		reports[i].KeyValue = slices.Clone(reports[i].KeyValue)
		for j, op := range reports[i].KeyValue {
			if isFailedTxn(op) {
				failed = append(failed, &reports[i].KeyValue[j])
			} else if hasWritten(op) {
				acknowledged[op.Output.(model.MaybeEtcdResponse).Revision] = true
			}
		}
	}
	// Of several requests with the same effect, the first one sent constrains the order least.
	slices.SortFunc(failed, func(a, b *porcupine.Operation) int { return cmp.Compare(a.Call, b.Call) })

	state := emptyState(persisted, failed)
	for _, request := range persisted {
		next, _ := state.Step(request)
		if request.Type == model.Txn && next.Revision > state.Revision && !acknowledged[next.Revision] {
			for _, op := range failed {
				if result, _ := state.Step(op.Input.(model.EtcdRequest)); isFailedTxn(*op) && result.Equal(next) {
					op.Output = model.MaybeEtcdResponse{Persisted: true, PersistedRevision: next.Revision}
					op.Return = math.MaxInt64
					break
				}
			}
		}
		state = next
	}
	for i := range reports {
		reports[i].KeyValue = slices.DeleteFunc(reports[i].KeyValue, isFailedTxn)
	}
	return reports
}

// emptyState returns the model's initial state, which must know every key in advance.
func emptyState(persisted []model.EtcdRequest, failed []*porcupine.Operation) model.EtcdState {
	requests := slices.Clone(persisted)
	for _, op := range failed {
		requests = append(requests, op.Input.(model.EtcdRequest))
	}
	state, _ := model.NewReplay(requests).StateForRevision(1)
	return state
}

func isFailedTxn(op porcupine.Operation) bool {
	return op.Input.(model.EtcdRequest).Type == model.Txn && op.Output.(model.MaybeEtcdResponse).Error != ""
}

// hasWritten reports whether the response is that of a transaction that created a revision.
func hasWritten(op porcupine.Operation) bool {
	request, response := op.Input.(model.EtcdRequest).Txn, op.Output.(model.MaybeEtcdResponse).Txn
	if request == nil || response == nil {
		return false
	}
	executed := request.OperationsOnSuccess
	if response.Failure {
		executed = request.OperationsOnFailure
	}
	return slices.ContainsFunc(executed, func(op model.EtcdOperation) bool { return op.Type == model.PutOperation }) ||
		slices.ContainsFunc(response.Results, func(result model.EtcdOperationResult) bool { return result.Deleted > 0 })
}

func TestLogResolvesFailedTransactions(t *testing.T) {
	t.Setenv("NETSY_SERVER", "netsy")
	txn := func(op model.EtcdOperation) model.EtcdRequest {
		return model.EtcdRequest{Type: model.Txn, Txn: &model.TxnRequest{OperationsOnSuccess: []model.EtcdOperation{op}}}
	}
	put := func(key string) model.EtcdRequest {
		return txn(model.EtcdOperation{Type: model.PutOperation, Put: model.PutOptions{Key: key}})
	}
	remove := txn(model.EtcdOperation{Type: model.DeleteOperation, Delete: model.DeleteOptions{Key: "a"}})
	timeout := model.MaybeEtcdResponse{Error: "timed out"}
	written := func(revision int64) model.MaybeEtcdResponse {
		results := &model.TxnResponse{Results: make([]model.EtcdOperationResult, 1)}
		return model.MaybeEtcdResponse{EtcdResponse: model.EtcdResponse{Txn: results, Revision: revision}}
	}
	at := func(call int64, request model.EtcdRequest, response model.MaybeEtcdResponse) porcupine.Operation {
		return porcupine.Operation{ClientId: int(call), Input: request, Output: response, Call: call, Return: call + 1}
	}
	persisted := []model.EtcdRequest{put("a"), remove, put("b")}
	history := func(deletedAt int64) []report.ClientReport {
		return []report.ClientReport{{KeyValue: []porcupine.Operation{
			at(10, put("a"), timeout), at(20, put("a"), written(2)), at(30, put("c"), timeout),
			at(deletedAt+10, remove, timeout), at(deletedAt, remove, timeout), at(60, put("b"), written(4)),
		}}}
	}

	original := history(40)
	resolved := resolveFailedTxns(original, persisted)
	deleted := at(40, remove, model.MaybeEtcdResponse{Persisted: true, PersistedRevision: 3})
	deleted.Return = math.MaxInt64
	require.Equal(t, []porcupine.Operation{original[0].KeyValue[1], deleted, original[0].KeyValue[5]}, resolved[0].KeyValue)
	require.Equal(t, history(40), original, "the saved report keeps the whole history")

	linearize := func(reports []report.ClientReport) error {
		empty := model.EtcdResponse{Range: &model.RangeResponse{KVs: []model.KeyValue{}}, Revision: 1}
		read := model.EtcdRequest{Type: model.Range, Range: &model.RangeRequest{RangeOptions: model.RangeOptions{Start: "a"}}}
		reports = append(reports, report.ClientReport{KeyValue: []porcupine.Operation{at(1, read, model.MaybeEtcdResponse{EtcdResponse: empty})}})
		result := validate.ValidateAndReturnVisualize(zap.NewNop(), validate.Config{}, reports, persisted, time.Minute)
		require.NoError(t, result.Assumptions.Error())
		return result.Linearization.Error()
	}
	require.NoError(t, linearize(resolved))
	require.Error(t, linearize(resolveFailedTxns(history(70), persisted)), "revision 3 was requested after revision 4 was acknowledged")
}
