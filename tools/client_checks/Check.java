import java.time.Duration;
import java.util.List;
import org.openapitools.client.ApiClient;
import org.openapitools.client.ApiException;
import org.openapitools.client.api.*;
import org.openapitools.client.model.*;

/** Calls the node at the given URL with the generated Java client. generated_clients.py runs this program. */
public class Check {
  static long requestId = 1L << 32;

  static void require(boolean condition, String claim) {
    if (!condition) throw new AssertionError("it is not true that Java " + claim);
    System.out.println("ok: Java " + claim);
  }

  static AcquireRequest request(String session, Mode mode, String... keys) {
    return new AcquireRequest().session(session).mode(mode).keys(List.of(keys)).requestId(new OptionalRequestId(++requestId));
  }

  public static void main(String[] arguments) throws Exception {
    var client = new ApiClient().setReadTimeout(Duration.ofMinutes(1));
    client.updateBaseUri(arguments[0]);
    var locks = new LocksApi(client);
    var sessions = new SessionsApi(client);
    var session = sessions.openSession(new OpenRequest().ttlMs(60_000L)).getSession();

    var grant = locks.acquire(request(session, Mode.EXCLUSIVE, "java/1"));
    long token = grant.getToken();
    require(token > 1L << 32 && grant.getFence().getLong() == token, "takes a lock with token " + token);
    require(locks.listLocks("java/1", null, null, null, null).getHolders().get(0).getToken() == token, "reads the lock");
    require(locks.listLocks(null, "java/", null, null, null).getLocks().get(0).getKey().equals("java/1"), "lists the lock");
    String code = null;
    try {
      locks.acquire(request(session, Mode.EXCLUSIVE, "java/1"));
    } catch (ApiException refusal) {
      code = client.getObjectMapper().readValue(refusal.getResponseBody(), Problem.class).getCode();
    }
    require("held".equals(code), "reads a refusal");
    require(sessions.renewSession(new SessionRequest().session(session)).getRemainingMs() > 0, "renews the session");
    require(locks.release(new ReleaseRequest().session(session).token(token)).getReleased(), "releases the lock");

    grant = locks.acquire(request(session, Mode.SHARED, "java/1"));
    require(grant.getPrevious().getPrevious().getToken() == token, "reads the previous hold");
    grant = locks.acquire(request(session, Mode.SHARED, "java/1", "java/2"));
    long fence = grant.getFence().getTokenByKey().getAdditionalProperty("java/2");
    require(fence == grant.getToken(), "reads fences by key");
    require(grant.getPrevious().getPrevious().getAdditionalProperty("java/1") != null, "reads previous holds by key");
    require(new NodeApi(client).cluster(null).getNodes().size() == 3, "reads the cluster's status");
    var newer = "{\"reason\": \"new\", \"detail\": \"\", \"first_revision\": 1, \"new\": 1}";
    require(client.getObjectMapper().readValue(newer, EventGone.class).getReason().equals("new"), "accepts a new field and a new value");
  }
}
