// Uses a cluster through stubs that are generated from the proto files.
//
// Usage: Client HOST:PORT[,HOST:PORT...]

import com.google.protobuf.Any;
import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.UnknownFieldSet;
import io.github.coracle_rs.v1.Error;
import io.github.coracle_rs.v1.GetManyRequest;
import io.github.coracle_rs.v1.GetManyResponse;
import io.github.coracle_rs.v1.IdempotencyKey;
import io.github.coracle_rs.v1.Increment;
import io.github.coracle_rs.v1.KeyValueStoreGrpc;
import io.github.coracle_rs.v1.KeyValueStoreGrpc.KeyValueStoreBlockingStub;
import io.github.coracle_rs.v1.OpenSessionRequest;
import io.github.coracle_rs.v1.PutRequest;
import io.github.coracle_rs.v1.Step;
import io.github.coracle_rs.v1.TransactRequest;
import io.github.coracle_rs.v1.Transaction;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;

class Client {
    static final long DEADLINE_SECONDS = 20;
    /** Errors after which a request had no effect, and may succeed later (see kv.proto). */
    static final Set<String> SAFE_TO_RETRY =
            Set.of("LEVEL_NOT_LEADER", "LEVEL_UNAVAILABLE", "LEVEL_BUSY", "LEVEL_NO_SPACE", "LEVEL_UNSUPPORTED");

    static final Metadata.Key<byte[]> DETAILS =
            Metadata.Key.of("grpc-status-details-bin", Metadata.BINARY_BYTE_MARSHALLER);

    /** Returns the error in the details of a failed call. */
    static Error errorIn(StatusRuntimeException failure) throws InvalidProtocolBufferException {
        byte[] details = failure.getTrailers().get(DETAILS);
        check(details != null, failure);
        // The third field of a google.rpc.Status has the errors. Google's common protos have a class for it.
        UnknownFieldSet status = UnknownFieldSet.parseFrom(details);
        return Any.parseFrom(status.getField(3).getLengthDelimitedList().get(0)).unpack(Error.class);
    }

    /** Makes a call, and repeats it after errors without effect. */
    static <T> T call(Supplier<T> request) throws Exception {
        long end = System.nanoTime() + TimeUnit.SECONDS.toNanos(DEADLINE_SECONDS);
        while (true) {
            try {
                return request.get();
            } catch (StatusRuntimeException failure) {
                if (System.nanoTime() > end || !SAFE_TO_RETRY.contains(errorIn(failure).getCode())) {
                    throw failure;
                }
                Thread.sleep(50);
            }
        }
    }

    static PutRequest put(String key, String value) {
        return PutRequest.newBuilder().setKey(bytes(key)).setValue(bytes(value)).build();
    }

    static TransactRequest.Builder increment(String key) {
        Step.Builder step = Step.newBuilder().setIncrement(Increment.newBuilder().setKey(bytes(key)).setBy(1));
        return TransactRequest.newBuilder().setTransaction(Transaction.newBuilder().addThen(step));
    }

    static ByteString bytes(String text) {
        return ByteString.copyFromUtf8(text);
    }

    static void check(boolean holds, Object found) {
        if (!holds) {
            throw new AssertionError(found);
        }
    }

    static void useKeyValueStore(List<KeyValueStoreBlockingStub> nodes) throws Exception {
        call(() -> nodes.get(0).put(put("a", "text")));
        long session = call(() -> nodes.get(0).openSession(OpenSessionRequest.getDefaultInstance())).getSession();
        IdempotencyKey once = IdempotencyKey.newBuilder().setSession(session).setSequence(1).build();
        for (KeyValueStoreBlockingStub node : nodes) {
            GetManyRequest keys = GetManyRequest.newBuilder().addKeys(bytes("a")).addKeys(bytes("missing")).build();
            GetManyResponse found = call(() -> node.getMany(keys));
            check(found.getValues(0).getValue().getValue().equals(bytes("text")), found);
            check(!found.getValues(1).hasValue(), found);
            // A retried write returns its original result.
            TransactRequest request = increment("n").setIdempotencyKey(once).build();
            long sum = call(() -> node.transact(request)).getResults(0).getInteger();
            check(sum == 1, sum);
        }
    }

    static void readErrors(KeyValueStoreBlockingStub node) throws Exception {
        try {
            call(() -> node.transact(increment("a").build()));
        } catch (StatusRuntimeException failure) {
            check(failure.getStatus().getCode() == Status.Code.FAILED_PRECONDITION, failure);
            Error error = errorIn(failure);
            check(error.getCode().equals("LEVEL_NOT_AN_INTEGER") && error.getKey().equals("a"), error);
            return;
        }
        throw new AssertionError("a text was incremented");
    }

    public static void main(String[] arguments) throws Exception {
        List<KeyValueStoreBlockingStub> nodes = new ArrayList<>();
        for (String address : arguments[0].split(",")) {
            nodes.add(KeyValueStoreGrpc.newBlockingStub(ManagedChannelBuilder.forTarget(address).usePlaintext().build())
                    .withDeadlineAfter(DEADLINE_SECONDS, TimeUnit.SECONDS));
        }
        useKeyValueStore(nodes);
        readErrors(nodes.get(nodes.size() - 1));
        System.out.println("ok");
        // The connections would keep the process running.
        System.exit(0);
    }
}
